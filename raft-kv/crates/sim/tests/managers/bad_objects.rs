//! Objects for which a controller hangs, panics or loops must not affect the other objects or the
//! leadership.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft_kv_orchestration::{
    Clock, Controller, KeyValueStore, Kind, Leader, Next, ObjectBy, Orchestrator, Task,
};
use raft_kv_sim::{ClusterOptions, ProgramEnv, Simulation};
use raft_kv_types::error::Error;

const SECOND: Duration = Duration::from_secs(1);
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
const GOOD_JOBS: usize = 12;

/// What the controller does for an object.
#[derive(Clone, Copy, PartialEq, Debug, serde::Serialize, serde::Deserialize)]
enum Job {
    Good,
    Hangs,
    Panics,
    /// The call keeps writing until it is dropped, usually in the middle of a write.
    WritesForever,
    /// Each call changes the spec, and so triggers the next call.
    TriggersItself(u64),
}

impl Kind for Job {
    const NAME: &str = "job";
}

/// Creates one task for each job, and notes the time in the job's status.
async fn reconcile<S: KeyValueStore, C: Clock>(
    leader: Leader<S, C>,
    id: String,
) -> Result<Next, Error> {
    let job = leader.state().get::<Job>(&id)?.expect("no job is deleted");
    let tasks = leader.state().tasks_of(&id).len();
    if tasks == 0 {
        leader.create_task(Task::new(&id, 1, "")).await?;
    }

    let status = || format!("{} at {:?}", tasks.max(1), leader.clock().now()).into();
    match job.spec {
        Job::Good => leader.set_status(&job.key(), status()).await?,
        Job::Hangs => std::future::pending().await,
        // This skips the panic hook, which would print a backtrace for each call.
        Job::Panics => std::panic::resume_unwind(Box::new("on request")),
        Job::WritesForever => loop {
            leader.set_status(&job.key(), status()).await?;
            leader.clock().sleep(STALL_TIMEOUT / 10).await;
        },
        Job::TriggersItself(count) => {
            leader.clock().sleep(SECOND / 10).await;
            leader.save(&job.name, &Job::TriggersItself(count + 1)).await?;
        }
    }
    Ok(Next::Idle)
}

/// The status of each good job, by name.
type Statuses = Arc<Mutex<BTreeMap<String, String>>>;

/// Creates the bad jobs first, and the good jobs one by one. Then keeps reading their statuses.
async fn user(env: ProgramEnv, statuses: Statuses) {
    let orchestrator = Orchestrator::new(env.store(), env.clock());
    let bad = [Job::Hangs, Job::Hangs, Job::Panics, Job::WritesForever, Job::TriggersItself(0)];
    for (number, job) in bad.into_iter().chain([Job::Good; GOOD_JOBS]).enumerate() {
        while orchestrator.save(&number.to_string(), &job).await.is_err() {
            env.clock().sleep(SECOND).await;
        }
        env.clock().sleep(SECOND).await;
    }

    loop {
        let jobs = orchestrator.list::<Job>(ObjectBy::All).await.unwrap().into_iter();
        let good = jobs.filter(|job| job.spec == Job::Good);
        *statuses.lock().unwrap() =
            good.map(|job| (job.name, job.status.escape_ascii().to_string())).collect();
        env.clock().sleep(SECOND).await;
    }
}

#[test]
fn good_objects_converge_and_the_leader_stays() {
    for (seed, concurrency) in [(0, 1), (1, 1), (2, 3)] {
        let statuses = Statuses::default();
        let shared = statuses.clone();
        let mut simulation = Simulation::new(seed, ClusterOptions::default(), move |env| {
            if env.machine() == 0 {
                env.spawn(user(env.clone(), shared.clone()));
            }
            let orchestrator = Orchestrator::new(env.store(), env.clock());
            let controller = Controller::new("jobs", orchestrator, env.leadership());
            let controller = controller.objects::<Job>().tasks().concurrency(concurrency);
            controller.stalled_after(STALL_TIMEOUT).run(reconcile)
        });

        simulation.run_for(5 * SECOND);
        let leader = simulation.leader().expect("a leader");
        let mut statuses_after = |seconds| {
            for _ in 0..seconds {
                simulation.run_for(SECOND);
                assert_eq!(simulation.leader(), Some(leader), "seed {seed}");
            }
            statuses.lock().unwrap().clone()
        };

        let converged = statuses_after(40);
        let with_one_task = converged.values().filter(|status| status.starts_with("1 at"));
        assert_eq!(with_one_task.count(), GOOD_JOBS, "seed {seed}: {converged:?}");
        assert_eq!(statuses_after(10), converged, "seed {seed}: good jobs are reconciled again");
    }
}
